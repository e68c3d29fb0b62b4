// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {IMarket} from "../interfaces/IMarket.sol";
import {IPool} from "../interfaces/IPool.sol";
import {LeaseId, Outcome, Terms} from "../interfaces/Types.sol";
import {PoolChecks} from "./PoolFixture.sol";

/// @notice An owner that is a contract, such as a multisig, and has approved one digest.
contract OwnerWallet {
    bytes32 private immutable _approved;

    constructor(bytes32 approved) {
        _approved = approved;
    }

    function isValidSignature(bytes32 digest, bytes calldata) external view returns (bytes4) {
        return digest == _approved ? this.isValidSignature.selector : bytes4(0);
    }
}

/// @notice Each test starts when the pool's job has just ended, after 7 of its steps.
contract SuccessorsTest is PoolChecks {
    function setUp() public override {
        super.setUp();
        startTraining();
        closeRound(lastRecord());
    }

    function test_ASuccessorFinishesTheRunAndTheRestIsRefundedAtOnce() public {
        Terms memory terms = successorTerms();
        wait(CONTINUING - 1);
        _continue();
        (, Terms memory posted, ) = lens.getJob(jobId);
        terms.deadline += clock();
        assertEq(keccak256(abi.encode(posted)), keccak256(abi.encode(terms)), "terms");
        assertEq(token.allowance(address(pool), address(vault)), 0, "the allowance that remains");
        pay(claim(WORKER, 0), terms.steps);
        pay(claim(RIVAL, 1), terms.steps);
        wait(CONTINUING);
        expectRefusedRefund(FIRST, IMarket.JobHasNotEnded.selector);
        _expectRefusal(poolTerms(), "", IMarket.JobHasNotEnded.selector);
        closeRound(lastRecord());
        _expectRefusal(successorTerms(), "", IPool.NothingToContinue.selector);
        assertRefunds(TARGET - sumEarnings());
    }

    function test_OnlyTheOrganizerContinuesAndOnlyAnAcceptedJob() public {
        Terms memory terms = successorTerms();
        vm.expectPartialRevert(IPool.NotOrganizer.selector);
        pool.postSuccessor(terms, "");
        pool = open(poolTerms());
        pledge(FIRST, TARGET - 1);
        _expectRefusal(terms, "", IPool.NothingToContinue.selector);
        pledge(FIRST, 1);
        postPoolJob();
        closeAsOrganizer();
        _expectRefusal(terms, "", IPool.NothingToContinue.selector);
    }

    function test_RefundsOpenInTheSecondInWhichSuccessorsEnd() public {
        wait(CONTINUING - 1);
        _assertRefundsWaitUntil(START + CONTINUING);
        wait(1);
        _expectRefusal(successorTerms(), "", IPool.PostingIsOver.selector);
        assertRefunds(TARGET - sumEarnings());
    }

    function test_RejectedSuccessorsCostNothingAndGainNoTime() public {
        uint256 left = TARGET - sumEarnings();
        for (uint256 i = 0; i < 6; ++i) {
            postSuccessor(successorTerms(), "");
            wait(ACCEPTANCE);
            _assertRefundsWaitUntil(START + CONTINUING);
        }
        assertEq(getPool().jobs.length, 2, "jobs");
        vm.warp(START + CONTINUING - 1);
        postSuccessor(successorTerms(), "");
        wait(ACCEPTANCE);
        _expectRefusal(successorTerms(), "", IPool.PostingIsOver.selector);
        assertRefunds(left);
    }

    function test_ARejectedSuccessorDoesNotBringBackTheFirstJob() public {
        postSuccessor(successorTerms(), "");
        closeAsOrganizer();
        donate(TARGET);
        expectRefusedPosting(IPool.PoolIsSpent.selector);
    }

    function test_APoolPaysTheStartFeesOfAtMostFiveJobs() public {
        uint256 left = TARGET - sumEarnings();
        for (uint256 i = 0; i < 4; ++i) {
            _continue();
            closeAsOrganizer();
        }
        _expectRefusal(successorTerms(), "", IPool.NothingToContinue.selector);
        assertRefunds(left - 4 * ACCEPTANCE_FEES);
    }

    function test_NotEvenTheOwnerChangesAPriceAFeeOrTheLayout() public {
        for (uint256 i = 0; i < 8; ++i) {
            Terms memory terms = successorTerms();
            terms.steps = 80;
            if (i == 0) ++terms.price;
            if (i == 1) ++terms.verifierPrice;
            if (i == 2) ++terms.startFee;
            if (i == 3) ++terms.storageFee;
            if (i == 4) --terms.stages;
            if (i == 5) ++terms.replicas;
            if (i == 6) terms.allowedWorkers = only(ORGANIZER);
            if (i == 7) ++terms.deadline;
            bytes4 refusal = i == 7 ? IMarket.TermOutOfBounds.selector : IPool.TermsChanged.selector;
            _expectRefusal(terms, _approve(terms), refusal);
        }
    }

    function test_ASuccessorHasFromHalfToAllOfTheStepsThatThePoolBuys() public {
        Terms memory terms = successorTerms();
        assertEq(terms.steps, 96, "the affordable steps");
        terms.steps = 97;
        _expectRefusal(terms, "", IPool.WrongSuccessorSteps.selector);
        terms.steps = 47;
        _expectRefusal(terms, "", IPool.WrongSuccessorSteps.selector);
        terms.steps = 48;
        postSuccessor(terms, "");
        closeAsOrganizer();
        donate(TARGET);
        assertEq(successorTerms().steps, STEPS, "the steps after a large donation");
    }

    function testFuzz_TheQuotedStepsAreExactToOneBaseUnit(uint8 steps) public {
        Terms memory terms = poolTerms();
        pool = open(terms);
        assertEq(successorTerms().steps, 0, "the steps without any money");
        terms.steps = 1 + (steps % STEPS);
        donate(market.budgetOf(terms) - 1);
        assertEq(successorTerms().steps, terms.steps - 1, "just below the budget");
        donate(1);
        assertEq(successorTerms().steps, terms.steps, "at the budget");
    }

    function test_AnotherVerifierOrStakeNeedsTheOwnersSignatureForIt() public {
        bytes memory forOtherTerms = _approve(successorTerms());
        bytes32 predecessor = jobId;
        for (uint256 i = 0; i < 4; ++i) {
            Terms memory terms = successorTerms();
            if (i == 0) terms.verifier = judge;
            if (i == 1) ++terms.stake;
            if (i == 2) --terms.stake;
            if (i == 3) --terms.deposit;
            bytes32 digest = approvalDigest(predecessor, terms);
            _expectRefusal(terms, forOtherTerms, IPool.NotApproved.selector);
            _expectRefusal(terms, sign(verifier, digest), IPool.NotApproved.selector);
            postSuccessor(terms, sign(OWNER, digest));
            closeAsOrganizer();
            _expectRefusal(terms, "", IPool.NotApproved.selector);
        }
    }

    function test_TheStakeShrinksWithoutApprovalOnlyAsFarAsTheMarketDemands() public {
        _interruptRun();
        Terms memory terms = successorTerms();
        terms.steps = 49;
        terms.stake = 25 * PRICE - 1;
        _expectRefusal(terms, "", IPool.NotApproved.selector);
        ++terms.stake;
        postSuccessor(terms, "");
        closeRound(emptyRecord());
        closeAsOrganizer();
        terms.steps = 80;
        _expectRefusal(terms, "", IPool.NotApproved.selector);
        _continue();
    }

    function test_AnApprovalFitsOneChainOnePoolAndOnePredecessor() public {
        Terms memory terms = successorTerms();
        terms.steps = 80;
        --terms.stake;
        bytes memory approval = _approve(terms);
        uint256 chain = block.chainid;
        vm.chainId(chain + 1);
        _expectRefusal(terms, approval, IPool.NotApproved.selector);
        vm.chainId(chain);

        _continue();
        closeAsOrganizer();
        _expectRefusal(terms, approval, IPool.NotApproved.selector);

        pool = open(poolTerms());
        startJob();
        closeAsOrganizer();
        _expectRefusal(terms, approval, IPool.NotApproved.selector);
    }

    function test_AReplacedVerifierStaysReplaced() public {
        address replaced = verifier;
        verifier = judge;
        _continueWithApproval();
        closeAsOrganizer();
        Terms memory terms = successorTerms();
        terms.verifier = replaced;
        _expectRefusal(terms, "", IPool.NotApproved.selector);
        _continue();
    }

    function test_OnlyThePresentOwnerApprovesAndItMayBeAContract() public {
        Terms memory terms = successorTerms();
        --terms.stake;
        address wallet = address(new OwnerWallet(approvalDigest(jobId, terms)));
        vm.prank(OWNER);
        registry.transferOwnership(wallet);
        vm.prank(wallet);
        registry.acceptOwnership();
        --terms.stake;
        _expectRefusal(terms, _approve(terms), IPool.NotApproved.selector);
        ++terms.stake;
        postSuccessor(terms, "");
    }

    function test_ASuccessorStallsByItsOwnSteps() public {
        Terms memory terms = poolTerms();
        terms.steps = 2000;
        pool = open(terms);
        startTraining();
        checkStall();
        closeRound(lastRecord());
        terms.steps = 1000;
        postSuccessor(terms, "");
        closeRound(emptyRecord());
        checkStall();
        closeRound(payRecord(claim(WORKER, 0), 1));
        wait(STALL);
        checkStall();
        assertTrue(getJob().closesAt > clock(), "still open");
        wait(STALL);
        checkStall();
        assertEq(getJob().closesAt, clock(), "closed");
    }

    function test_TheTimeCountsFromTheLastSettlementUpToSeventeenDays() public {
        _interruptRun();
        _assertRefundsWaitUntil(START + MAX_CONTINUING);
        wait(5 days);
        settle(WORKER, STEPS / 5, Outcome.Damaged);
        _assertRefundsWaitUntil(START + 5 days + CONTINUING);
        wait(11 days);
        resolveFrozen(WORKER, false);
        _assertRefundsWaitUntil(START + MAX_CONTINUING);
    }

    function test_ALateForfeitAllowsNoSuccessorAfterARefund() public {
        _interruptRun();
        settle(WORKER, STEPS / 5, Outcome.Failed);
        wait(CONTINUING);
        refund(FIRST);
        resolveFrozen(WORKER, false);
        _expectRefusal(successorTerms(), "", IPool.NothingToContinue.selector);
        assertTrue(refund(FIRST) > 0, "a share of the forfeit");
    }

    function test_AForfeitBuysStepsForALaterSuccessor() public {
        bytes32 first = _interruptRun();
        _continue();
        closeAsOrganizer();
        assertEq(successorTerms().steps, 89, "the steps without the held pay");
        jobId = first;
        slash(LeaseId(0, 1));
        assertEq(successorTerms().steps, 99, "the steps with the forfeit");
    }

    function test_PayThatARemovedVerifierLeavesHeldReachesTheBackersAfterTheSuccessor() public {
        bytes32 first = _interruptRun();
        remove(verifier);
        verifier = judge;
        wait(MAX_CONTINUING - 1);
        _continueWithApproval();
        closeAsOrganizer();
        wait(CONTINUING);
        uint256 total = refund(FIRST);

        jobId = first;
        resolveHeld(WORKER, false);
        total += refund(FIRST);
        uint256 left = TARGET - 2 * ACCEPTANCE_FEES - STORAGE_FEE / 5;
        assertEq(total, (left * FIRST_PLEDGE) / TARGET, "the whole share");
        assertEq(total + refund(SECOND) + refund(THIRD), left, "all refunds");
    }

    function test_APoolWhoseRecordedStepsWereAllFalseContinues() public {
        _recordAllSteps();
        settle(WORKER, 2 * STEPS, Outcome.Failed);
        assertEq(successorTerms().steps, 0, "the steps while the pay is frozen");
        wait(SLASHABLE - 1);
        slash(LeaseId(0, 1));
        wait(CONTINUING - 1);
        assertEq(successorTerms().steps, 98, "the steps with the forfeit");
        _continue();
    }

    function test_ADonationAndAnEarlyRefundForestallNoSuccessor() public {
        _recordAllSteps();
        donate(100); // It buys no step, but gives each backer a share to take.
        _assertRefundsWaitUntil(START + MAX_CONTINUING);
        settle(WORKER, 2 * STEPS, Outcome.Failed);
        _assertRefundsWaitUntil(START + CONTINUING);
        slash(LeaseId(0, 1));
        _assertRefundsWaitUntil(START + CONTINUING);
        _continue();
    }

    function test_RefundsWaitOnlyIfTheMoneyBuysAStep() public {
        _recordAllSteps();
        passHeldPay();
        Terms memory terms = successorTerms();
        terms.steps = 1;
        donate(market.budgetOf(terms) - 1);
        _expectRefusal(terms, "", IPool.NothingToContinue.selector);
        donate(1);
        _assertRefundsWaitUntil(START + CONTINUING);
    }

    /// @dev Switches to a new pool, whose job has ended with the pay for all its steps held.
    function _recordAllSteps() private {
        pool = open(poolTerms());
        startJob();
        for (uint16 slot = 0; slot < 2; ++slot) closeRound(payRecord(claim(WORKER, slot), STEPS));
        closeRound(lastRecord());
    }

    /// @dev Switches to a new pool, whose job has ended with the pay for a fifth of one stage's steps held.
    function _interruptRun() private returns (bytes32) {
        Terms memory terms = poolTerms();
        terms.replicas = 2;
        pool = open(terms);
        startJob();
        closeRound(payRecord(claim(WORKER, 0), STEPS / 5));
        closeRound(lastRecord());
        return jobId;
    }

    function _continue() private {
        postSuccessor(successorTerms(), "");
        closeRound(emptyRecord());
    }

    function _continueWithApproval() private {
        Terms memory terms = successorTerms();
        postSuccessor(terms, _approve(terms));
        closeRound(emptyRecord());
    }

    function _expectRefusal(Terms memory terms, bytes memory signature, bytes4 selector) private {
        vm.expectPartialRevert(selector);
        vm.prank(ORGANIZER);
        pool.postSuccessor(terms, signature);
    }

    function _assertRefundsWaitUntil(uint40 until) private {
        vm.expectRevert(abi.encodeWithSelector(IPool.PledgesAwaitSuccessor.selector, until));
        refund(FIRST);
    }

    function _approve(Terms memory terms) private view returns (bytes memory) {
        return sign(OWNER, approvalDigest(jobId, terms));
    }
}
