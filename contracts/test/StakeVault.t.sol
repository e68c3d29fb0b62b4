// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {SafeERC20} from "@openzeppelin/contracts/token/ERC20/utils/SafeERC20.sol";
import {ReentrancyGuardTransient} from "@openzeppelin/contracts/utils/ReentrancyGuardTransient.sol";
import {IStakeVault} from "../interfaces/IStakeVault.sol";
import {ITestToken} from "../interfaces/ITestToken.sol";
import {LeaseId, Terms} from "../interfaces/Types.sol";
import {Fixture} from "./Fixture.sol";
import {OddToken} from "./OddToken.sol";

contract StakeVaultTest is Fixture {
    function test_StakeGoesInAndOut() public {
        assertStake(WORKER, BONDED, 0);
        vm.expectEmit();
        emit IStakeVault.Unbonded(WORKER, BONDED, START + SLASHABLE);
        vm.prank(WORKER);
        vault.unbond(WORKER, BONDED);
        assertStake(WORKER, 0, 0);
        wait(SLASHABLE - 1);
        vm.expectPartialRevert(IStakeVault.NothingToWithdraw.selector);
        withdraw(WORKER);
        wait(1);
        vm.expectEmit();
        emit IStakeVault.Withdrawn(WORKER, WORKER, BONDED);
        assertEq(withdraw(WORKER), BONDED, "withdrawn");
        assertEq(token.balanceOf(WORKER), WALLET, "wallet");
        vm.expectPartialRevert(IStakeVault.NothingToWithdraw.selector);
        withdraw(WORKER);
    }

    function test_AnUnbondingDelaysOnlyWhatIsStillUnbonding() public {
        unbond(WORKER, 1);
        wait(SLASHABLE);
        unbond(WORKER, 10);
        wait(SLASHABLE - 1);
        unbond(WORKER, 100);
        wait(SLASHABLE - 1);
        vm.expectPartialRevert(IStakeVault.NothingToUnbond.selector);
        unbond(WORKER, 0);
        assertEq(withdraw(WORKER), 1, "the first part");
        wait(1);
        assertEq(withdraw(WORKER), 110, "the rest");
    }

    function test_ReservedStakeCannotBeUnbonded() public {
        claim(WORKER, 0);
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.NotEnoughFreeStake.selector, BONDED, BONDED - STAKE));
        vm.prank(WORKER);
        vault.unbond(WORKER, BONDED);
    }

    function test_UnbondedStakeCannotBeReserved() public {
        vm.prank(WORKER);
        vault.unbond(WORKER, BONDED - STAKE + 1);
        vm.expectPartialRevert(IStakeVault.NotEnoughFreeStake.selector);
        claim(WORKER, 0);
    }

    function test_AStrangerActsForNobody() public {
        vm.startPrank(STRANGER);
        vm.expectPartialRevert(IStakeVault.NotAuthorized.selector);
        vault.unbond(WORKER, 1);
        vm.expectPartialRevert(IStakeVault.NotAuthorized.selector);
        vault.withdraw(WORKER);
        vm.expectPartialRevert(IStakeVault.NotAuthorized.selector);
        market.claimSlot(jobId, 0, WORKER);
        assertTrue(!vault.actsFor(WORKER, address(0)), "a missing hot key is no key");
    }

    function test_AHotKeySendsMoneyOnlyToTheAccountOrItsRecipient() public {
        setHotKey(WORKER, HOT_KEY, 0);
        vm.startPrank(HOT_KEY);
        vault.setRecipient(STRANGER);
        vault.unbond(WORKER, 5);
        wait(SLASHABLE);
        vault.withdraw(WORKER);
        vault.unbond(WORKER, 7);
        wait(SLASHABLE);
        vm.stopPrank();
        assertEq(token.balanceOf(WORKER), WALLET - BONDED + 5, "the account's wallet");

        vm.prank(WORKER);
        vault.setRecipient(COORDINATOR);
        vm.prank(HOT_KEY);
        vault.withdraw(WORKER);
        assertEq(token.balanceOf(COORDINATOR), 7, "the recipient's wallet");
        assertEq(token.balanceOf(HOT_KEY) + token.balanceOf(STRANGER), 0, "the key's wallets");
    }

    function test_AHotKeyReservesOnlyUpToItsLimit() public {
        setHotKey(WORKER, HOT_KEY, STAKE);
        vm.startPrank(HOT_KEY);
        market.claimSlot(jobId, 0, WORKER);
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.HotKeyLimitExceeded.selector, 2 * STAKE, STAKE));
        market.claimSlot(jobId, 1, WORKER);
        vm.stopPrank();
        claim(WORKER, 1);
        assertStake(WORKER, BONDED, 2 * STAKE);
    }

    function test_ARevokedHotKeyCannotAct() public {
        setHotKey(WORKER, HOT_KEY, STAKE);
        setHotKey(WORKER, address(0), 0);
        vm.expectPartialRevert(IStakeVault.NotAuthorized.selector);
        vm.prank(HOT_KEY);
        vault.unbond(WORKER, 1);
    }

    function test_OnlyMarketAndCourtMoveOtherPeoplesMoney() public {
        bytes[6] memory calls = [
            abi.encodeCall(vault.openAccount, (WORKER)),
            abi.encodeCall(vault.fund, (WORKER, 1)),
            abi.encodeCall(vault.credit, (jobId, WORKER, 1)),
            abi.encodeCall(vault.seize, (WORKER, 0)),
            abi.encodeCall(vault.burn, (1)),
            abi.encodeCall(vault.ban, (WORKER))
        ];
        for (uint256 i = 0; i < calls.length; ++i) {
            (, bytes memory answer) = address(vault).call(calls[i]);
            assertTrue(bytes4(answer) == IStakeVault.NotMarketOrCourt.selector, "refused");
        }
    }
}

contract CurrencyTest is Fixture {
    function test_ACurrencyThatKeepsAPartIsRefused() public {
        token.keep(true);
        vm.expectPartialRevert(IStakeVault.InexactTransfer.selector);
        vm.prank(WORKER);
        vault.deposit(1000);
        vm.expectPartialRevert(IStakeVault.InexactTransfer.selector);
        offer(defaultTerms());
    }

    function test_ACurrencyThatReturnsFalseLosesNoBalance() public {
        closeJob();
        token.lie(true);
        vm.expectPartialRevert(SafeERC20.SafeERC20FailedOperation.selector);
        withdraw(SUBMITTER);
        assertEq(balanceOf(SUBMITTER), BUDGET, "balance");
    }

    function test_ACurrencyCannotCallBackDuringATransfer() public {
        bytes4 refusal = ReentrancyGuardTransient.ReentrancyGuardReentrantCall.selector;
        token.callBack(address(vault), abi.encodeCall(vault.withdraw, (WORKER)));
        vm.prank(WORKER);
        vault.deposit(1);
        assertTrue(bytes4(token.answer()) == refusal, "a withdrawal within a deposit");
        token.callBack(address(vault), abi.encodeCall(vault.deposit, (0)));
        offer(defaultTerms());
        assertTrue(bytes4(token.answer()) == refusal, "a deposit within the posting of a job");
    }

    /// @dev The currency is the hot key here, so that its calls are not refused for lack of a right.
    function test_ACurrencyCannotCallBackDuringAWithdrawal() public {
        setHotKey(WORKER, address(token), 0);
        bytes[3] memory calls = [
            abi.encodeCall(vault.withdraw, (WORKER)),
            abi.encodeCall(vault.deposit, (0)),
            abi.encodeCall(market.postJob, (defaultTerms(), "salt"))
        ];
        address[3] memory targets = [address(vault), address(vault), address(market)];
        for (uint256 i = 0; i < calls.length; ++i) {
            token.callBack(targets[i], calls[i]);
            vm.prank(WORKER);
            vault.unbond(WORKER, 5);
            wait(SLASHABLE);
            assertEq(withdraw(WORKER), 5, "withdrawn");
            assertTrue(
                bytes4(token.answer()) == ReentrancyGuardTransient.ReentrancyGuardReentrantCall.selector,
                "refused"
            );
        }
        assertEq(token.balanceOf(WORKER), WALLET - BONDED + 15, "wallet");
    }

    function test_MoneyThatArrivesDuringAWithdrawalIsKept() public {
        unbond(SUBMITTER, 5);
        wait(SLASHABLE);
        setHotKey(SUBMITTER, address(token), 0);
        token.callBack(address(market), abi.encodeCall(market.closeJob, (jobId)));
        assertEq(withdraw(SUBMITTER), 5, "withdrawn");
        assertEq(balanceOf(SUBMITTER), BUDGET, "balance");
    }

    function test_ClosingAJobWhileItIsPostedRefundsItOnce() public {
        setHotKey(SUBMITTER, address(token), 0);
        Terms memory terms = defaultTerms();
        token.callBack(address(market), abi.encodeCall(market.closeJob, (market.jobIdOf(terms, SUBMITTER, "salt"))));
        vm.prank(SUBMITTER);
        market.postJob(terms, "salt");
        assertEq(balanceOf(SUBMITTER), BUDGET, "refund");
        assertEq(token.balanceOf(SUBMITTER), WALLET - BONDED - 2 * BUDGET, "both budgets were collected");
        assertEq(vault.escrow(), BUDGET, "the other job's budget");
    }

    function test_AnAccountThatCannotReceiveBlocksNobody() public {
        token.refuse(WORKER);
        token.refuse(SUBMITTER);
        token.refuse(COORDINATOR);
        token.refuse(judge);
        LeaseId memory id = claim(WORKER, 0);
        pay(id, 10);
        slash(id);
        closeRound(lastRecord());
        market.refundJob(jobId);
        assertEq(withdraw(verifier), 5 * VERIFIER_PRICE + SLASH / 10, "the verifier's pay and reward");

        vm.expectPartialRevert(OddToken.BlockedAccount.selector);
        withdraw(WORKER);
        vm.prank(WORKER);
        vault.setRecipient(STRANGER);
        withdraw(WORKER);
        assertEq(token.balanceOf(STRANGER), 10 * PRICE, "the way out");
    }

    function test_TheFaucetHasALimit() public {
        assertEq(token.decimals(), 6, "decimals");
        vm.expectPartialRevert(ITestToken.FaucetLimit.selector);
        token.faucet(WORKER, 1e12 + 1);
    }
}
