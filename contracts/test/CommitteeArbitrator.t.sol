// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Ruling} from "../interfaces/IArbitrator.sol";
import {Dispute, ICommitteeArbitrator, Verdict} from "../interfaces/ICommitteeArbitrator.sol";
import {IMarketParams, Params} from "../interfaces/IMarketParams.sol";
import {CaseState, IViolationCourt} from "../interfaces/IViolationCourt.sol";
import {ArbitrationFixture} from "./ArbitrationFixture.sol";

/// @notice Who may rule, when, and which signatures count.
contract CommitteeArbitratorTest is ArbitrationFixture {
    uint8 internal constant UPHELD = uint8(Ruling.Upheld);

    function setUp() public {
        begin();
    }

    function submit(bytes32 caseId, Ruling ruling, Verdict[] memory list) internal {
        arbitrator.submitRuling(caseId, ruling, list);
    }

    /// @dev The next submission must fail like that.
    function refused(bytes32 caseId, Verdict[] memory list, bytes memory why) internal {
        vm.expectRevert(why);
        submit(caseId, Ruling.Upheld, list);
    }

    // --- member lists

    function test_SetsAreBoundedAndAscend() public {
        address[] memory none = new address[](0);
        vm.expectRevert(abi.encodeWithSelector(ICommitteeArbitrator.BadSetSize.selector, 1, 32, 0));
        arbitrator.addSet(none, 1);
        address[] memory many = new address[](33);
        for (uint160 i = 0; i < 33; ++i) many[i] = address(i + 1);
        vm.expectRevert(abi.encodeWithSelector(ICommitteeArbitrator.BadSetSize.selector, 1, 32, 33));
        arbitrator.addSet(many, 17);
        address[] memory three = panel();
        vm.expectRevert(abi.encodeWithSelector(ICommitteeArbitrator.BadThreshold.selector, 2, 3, 1));
        arbitrator.addSet(three, 1);
        vm.expectRevert(abi.encodeWithSelector(ICommitteeArbitrator.BadThreshold.selector, 2, 3, 4));
        arbitrator.addSet(three, 4);
        (three[0], three[1]) = (three[1], three[0]);
        vm.expectRevert(
            abi.encodeWithSelector(ICommitteeArbitrator.MembersNotAscending.selector, three[0], three[1])
        );
        arbitrator.addSet(three, 2);
        three[1] = three[0];
        vm.expectRevert(
            abi.encodeWithSelector(ICommitteeArbitrator.MembersNotAscending.selector, three[0], three[0])
        );
        arbitrator.addSet(three, 2);
        three[0] = address(0);
        vm.expectRevert(
            abi.encodeWithSelector(ICommitteeArbitrator.MembersNotAscending.selector, address(0), address(0))
        );
        arbitrator.addSet(three, 2);
        eq(arbitrator.addSet(panel(), 3), 2, "version");
        eq(arbitrator.latestSet(), 2, "latest");
        (address[] memory members, uint8 threshold) = arbitrator.getSet(1);
        eq(members[2], panel()[2], "the first stays");
        eq(threshold, 2, "the first stays");
        vm.expectPartialRevert(bytes4(keccak256("AccessManagedUnauthorized(address)")));
        vm.prank(cold(1));
        arbitrator.addSet(members, 2);
    }

    function test_AJobKeepsTheCommitteeOfItsStart() public {
        address[] memory other = new address[](1);
        other[0] = cold(60);
        arbitrator.addSet(other, 1);
        bytes32 caseId = appealed();
        eq(arbitrator.getDispute(caseId).setVersion, 1, "snapshot");
        rules(caseId, Ruling.Upheld);
        isState(caseId, CaseState.Upheld);
        begin2();
        bytes32 next = appealed();
        eq(arbitrator.getDispute(next).setVersion, 2, "the newest");
        Verdict[] memory list = pairOf(next, 1, 2);
        refused(next, list, abi.encodeWithSelector(ICommitteeArbitrator.UnknownMember.selector, 1, 1));
    }

    function pairOf(bytes32 caseId, uint8 first, uint8 second) internal view returns (Verdict[] memory list) {
        list = new Verdict[](2);
        (list[0], list[1]) = (verdict(caseId, first, Ruling.Upheld), verdict(caseId, second, Ruling.Upheld));
    }

    function test_OnlyTheCourtCreatesDisputes() public {
        vm.expectRevert(abi.encodeWithSelector(ICommitteeArbitrator.NotCourt.selector, address(this)));
        arbitrator.createDispute(bytes32(uint256(1)), jobId);
    }

    function test_WithoutACommitteeNoDispute() public {
        ICommitteeArbitrator empty = ICommitteeArbitrator(deployCode("CommitteeArbitrator", abi.encode(access, vault, market)));
        vm.expectRevert(abi.encodeWithSelector(ICommitteeArbitrator.NoCommittee.selector));
        vm.prank(address(court));
        empty.createDispute(bytes32(uint256(1)), jobId);
    }

    function test_TheParameterSetNamesArbitratorAndPrice() public {
        Params memory p = longParams();
        p.arbitrator = address(0);
        vm.expectRevert(
            abi.encodeWithSelector(IMarketParams.OutOfBounds.selector, "arbitrator", 1, type(uint160).max, 0)
        );
        params.add(p);
        p = longParams();
        p.arbitrationFee = 0;
        vm.expectRevert(
            abi.encodeWithSelector(IMarketParams.OutOfBounds.selector, "arbitrationFee", 1, type(uint96).max, 0)
        );
        params.add(p);
        p = longParams();
        p.appealShareBps = 0;
        vm.expectRevert(
            abi.encodeWithSelector(IMarketParams.OutOfBounds.selector, "appealShareBps", 1, 10_000, 0)
        );
        params.add(p);
        p.appealShareBps = 10_001;
        vm.expectRevert(
            abi.encodeWithSelector(IMarketParams.OutOfBounds.selector, "appealShareBps", 1, 10_000, 10_001)
        );
        params.add(p);
        (p.appealShareBps, p.slashBadComputeBps, p.slashBadAggregateBps) = (10_000, 4_999, 4_999);
        p.arbitrationFee = type(uint96).max;
        params.add(p);
    }

    // --- rulings

    function test_EnoughSignaturesDecideOnce() public {
        bytes32 caseId = appealed();
        submit(caseId, Ruling.Upheld, pairOf(caseId, 0, 2));
        Dispute memory d = arbitrator.getDispute(caseId);
        eq(d.court, address(court), "court");
        eq(d.signed, 5, "first and third");
        eq(d.signers, 2, "two");
        eq(uint8(d.ruling), uint8(Ruling.Upheld), "ruling");
        eq(court.getArbitration(caseId).signers, 2, "the court knows");
        Verdict[] memory list = verdicts(caseId, Ruling.Overturned, 2);
        vm.expectRevert(
            abi.encodeWithSelector(ICommitteeArbitrator.AlreadyRuled.selector, caseId, Ruling.Upheld)
        );
        submit(caseId, Ruling.Overturned, list);
    }

    function test_TooFewNoneOrUnknown() public {
        bytes32 caseId = quorate(a);
        Verdict[] memory list = verdicts(caseId, Ruling.Upheld, 2);
        refused(caseId, list, abi.encodeWithSelector(ICommitteeArbitrator.UnknownDispute.selector, caseId));
        vm.expectRevert(abi.encodeWithSelector(ICommitteeArbitrator.UnknownDispute.selector, caseId));
        arbitrator.settleFee(caseId, 0);
        vm.expectRevert(abi.encodeWithSelector(ICommitteeArbitrator.UnknownDispute.selector, caseId));
        arbitrator.isParty(caseId, cold(1));
        appealBy(cold(APPELLANT), caseId);
        vm.expectRevert(abi.encodeWithSelector(ICommitteeArbitrator.NotRuled.selector, caseId));
        arbitrator.settleFee(caseId, 0);
        list = verdicts(caseId, Ruling.Upheld, 1);
        refused(caseId, list, abi.encodeWithSelector(ICommitteeArbitrator.TooFewVerdicts.selector, 2, 1));
        list = verdicts(caseId, Ruling.None, 2);
        vm.expectRevert(abi.encodeWithSelector(ICommitteeArbitrator.NoRuling.selector));
        submit(caseId, Ruling.None, list);
        list = pairOf(caseId, 1, 2);
        list[1].member = 3;
        refused(caseId, list, abi.encodeWithSelector(ICommitteeArbitrator.UnknownMember.selector, 3, 3));
    }

    function test_EachMemberCountsOnce() public {
        bytes32 caseId = appealed();
        Verdict[] memory list = pairOf(caseId, 1, 1);
        bytes memory why = abi.encodeWithSelector(ICommitteeArbitrator.VerdictsNotAscending.selector, 1, 1);
        refused(caseId, list, why);
        list[1].deadline += 1; // another signature of the same member
        list[1].signature = signed(
            panelKey(1),
            court.verdictDigest(caseId, 1, UPHELD, list[1].transcriptHash, list[1].deadline)
        );
        refused(caseId, list, why);
        list = pairOf(caseId, 1, 0);
        refused(
            caseId,
            list,
            abi.encodeWithSelector(ICommitteeArbitrator.VerdictsNotAscending.selector, 1, 0)
        );
    }

    function test_AVerdictHasADeadlineOfItsOwn() public {
        bytes32 caseId = appealed();
        Verdict[] memory list = verdicts(caseId, Ruling.Upheld, 2);
        list[1].deadline = uint64(T0 + 2);
        list[1].signature = signed(
            panelKey(1),
            court.verdictDigest(caseId, 1, UPHELD, list[1].transcriptHash, list[1].deadline)
        );
        for (uint256 time = T0 + 2; time < T0 + 4; ++time) {
            vm.warp(time);
            refused(
                caseId,
                list,
                abi.encodeWithSelector(ICommitteeArbitrator.VerdictExpired.selector, T0 + 2, time)
            );
        }
        vm.warp(T0 + 1);
        submit(caseId, Ruling.Upheld, list);
    }

    function expectBad(bytes32 caseId, Verdict[] memory list) internal {
        vm.expectPartialRevert(ICommitteeArbitrator.BadVerdictSignature.selector);
        submit(caseId, Ruling.Upheld, list);
    }

    function test_ASignatureIsForOneCaseCourtChainRoundRulingAndTranscript() public {
        bytes32 caseId = appealed();
        bytes32 other = quorate(accuse(jobId, 3, 0, 1));
        appealBy(cold(APPELLANT), other);
        // another case: of another job, slot, nonce, kind or commitment
        expectBad(caseId, verdicts(other, Ruling.Upheld, 2));
        // another ruling
        expectBad(caseId, verdicts(caseId, Ruling.Overturned, 2));
        // another transcript
        Verdict[] memory list = verdicts(caseId, Ruling.Upheld, 2);
        list[0].transcriptHash = 0;
        expectBad(caseId, list);
        // another deadline
        list = verdicts(caseId, Ruling.Upheld, 2);
        list[0].deadline += 1;
        expectBad(caseId, list);
        // another member
        list = verdicts(caseId, Ruling.Upheld, 2);
        list[1].member = 2;
        expectBad(caseId, list);
        // another round
        list = verdicts(caseId, Ruling.Upheld, 2);
        for (uint8 round = 0; round < 3; round += 2) {
            list[0].signature = signed(
                panelKey(0),
                court.verdictDigest(caseId, round, UPHELD, list[0].transcriptHash, list[0].deadline)
            );
            expectBad(caseId, list);
        }
        // another court
        IViolationCourt second = IViolationCourt(deployCode("ViolationCourt", abi.encode(vault, market, registry, escrow, params, desk)));
        list[0].signature = signed(
            panelKey(0),
            second.verdictDigest(caseId, 1, UPHELD, list[0].transcriptHash, list[0].deadline)
        );
        expectBad(caseId, list);
        // another chain
        uint256 here = block.chainid;
        vm.chainId(here + 1);
        list = verdicts(caseId, Ruling.Upheld, 2);
        vm.chainId(here);
        expectBad(caseId, list);
        rules(caseId, Ruling.Upheld);
    }

    function test_MalleableSignaturesAreRefused() public {
        bytes32 caseId = appealed();
        Verdict[] memory list = verdicts(caseId, Ruling.Upheld, 2);
        (bytes32 r, bytes32 s, uint8 v) = parts(list[0].signature);
        uint256 order = 0xFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFEBAAEDCE6AF48A03BBFD25E8CD0364141;
        list[0].signature = abi.encodePacked(r, bytes32(order - uint256(s)), v == 27 ? uint8(28) : uint8(27));
        vm.expectPartialRevert(bytes4(keccak256("ECDSAInvalidSignatureS(bytes32)")));
        submit(caseId, Ruling.Upheld, list);
        list[0].signature = abi.encodePacked(r, bytes32(uint256(s) | (uint256(v - 27) << 255)));
        vm.expectPartialRevert(bytes4(keccak256("ECDSAInvalidSignatureLength(uint256)")));
        submit(caseId, Ruling.Upheld, list);
    }

    function parts(bytes memory signature) internal pure returns (bytes32 r, bytes32 s, uint8 v) {
        // solhint-disable-next-line no-inline-assembly
        assembly ("memory-safe") {
            r := mload(add(signature, 32))
            s := mload(add(signature, 64))
            v := byte(0, mload(add(signature, 96)))
        }
    }

    // --- who may not judge

    /// @dev Member 1 is a party: it does not count, the others do.
    function partyIsRefused(bytes32 caseId) internal {
        yes(arbitrator.isParty(caseId, panel()[1]), "a party");
        Verdict[] memory list = pairOf(caseId, 0, 1);
        refused(caseId, list, abi.encodeWithSelector(ICommitteeArbitrator.MemberIsParty.selector, 1, panel()[1]));
        submit(caseId, Ruling.Upheld, pairOf(caseId, 0, 2));
    }

    /// @dev Person `id` registers the key of panel member 1 as its hot key.
    function takesPanelKey(uint256 id) internal {
        uint64 deadline = uint64(block.timestamp + 100);
        bytes32 digest = vault.grantDigest(cold(id), panel()[1], vault.signerNonce(cold(id)), deadline);
        bytes memory signature = signed(panelKey(1), digest);
        address signer = panel()[1];
        vm.prank(cold(id));
        vault.registerSigner(signer, deadline, signature);
    }

    function test_TheAppellantDoesNotJudge() public {
        stake(panel()[1], STAKE);
        bytes32 caseId = quorate(a);
        appealBy(panel()[1], caseId);
        partyIsRefused(caseId);
    }

    function test_AHotKeyOfTheAppellantDoesNotJudge() public {
        takesPanelKey(APPELLANT);
        partyIsRefused(appealed());
    }

    function test_AFormerHotKeyOfTheAccusedDoesNotJudge() public {
        takesPanelKey(1);
        grant(1); // rotated
        eq(vault.accountOf(panel()[1]), address(0), "not current");
        partyIsRefused(appealed());
    }

    function test_AHotKeyOfAReporterDoesNotJudge() public {
        takesPanelKey(102);
        partyIsRefused(appealed());
    }

    function test_AHotKeyOfASilentSeatDoesNotJudge() public {
        takesPanelKey(104);
        partyIsRefused(appealed());
    }

    function test_ASeatDoesNotJudge() public {
        address member = panel()[1];
        stake(member, STAKE);
        uint64 deadline = uint64(block.timestamp + 100);
        bytes memory signature = signed(hotKey(70), vault.grantDigest(member, hot(70), 0, deadline));
        address signer = hot(70);
        vm.prank(member);
        vault.registerSigner(signer, deadline, signature);
        vm.prank(member);
        vault.setLimits(uint128(STAKE), uint128(STAKE));
        jobId = post();
        for (uint256 i = 101; i <= 103; ++i) seat(jobId, i);
        seat(jobId, member);
        claimSlot(jobId, 0, 1);
        a = accuse(jobId, 0, 0, 1);
        bytes32 caseId = appealed();
        partyIsRefused(caseId);
    }

    function test_TheSubmitterDoesNotJudge() public {
        submitter = panel()[1];
        begin2();
        partyIsRefused(appealed());
    }

    function test_AHotKeyOfTheSubmitterDoesNotJudge() public {
        submitter = cold(APPELLANT);
        takesPanelKey(APPELLANT);
        begin2();
        bytes32 caseId = quorate(a);
        appealBy(cold(2), caseId);
        partyIsRefused(caseId);
    }

    /// @dev Another job, of the present submitter.
    function begin2() internal {
        jobId = post();
        for (uint256 i = 101; i <= 104; ++i) seat(jobId, i);
        claimSlot(jobId, 0, 1);
        a = accuse(jobId, 0, 0, 1);
    }

    function test_TheAccusedDoesNotJudge() public {
        bytes32 caseId = appealed();
        yes(arbitrator.isParty(caseId, cold(1)), "accused");
        yes(arbitrator.isParty(caseId, hot(1)), "its key");
        yes(arbitrator.isParty(caseId, cold(103)), "a seat");
        yes(arbitrator.isParty(caseId, hot(103)), "its key");
        yes(arbitrator.isParty(caseId, submitter), "submitter");
        yes(arbitrator.isParty(caseId, cold(APPELLANT)), "appellant");
        yes(!arbitrator.isParty(caseId, cold(2)), "another worker is no party");
        yes(!arbitrator.isParty(caseId, panel()[0]), "a member is none");
    }

    // --- the court's side

    function test_OnlyTheArbitratorRules() public {
        bytes32 caseId = quorate(a);
        vm.expectRevert(
            abi.encodeWithSelector(IViolationCourt.WrongCaseState.selector, caseId, CaseState.Appealable)
        );
        vm.prank(address(arbitrator));
        court.rule(caseId, Ruling.Upheld, 2);
        appealBy(cold(APPELLANT), caseId);
        vm.expectRevert(abi.encodeWithSelector(IViolationCourt.NotArbitrator.selector, caseId, address(this)));
        court.rule(caseId, Ruling.Upheld, 2);
        vm.expectRevert(abi.encodeWithSelector(IViolationCourt.NoRuling.selector, caseId));
        vm.prank(address(arbitrator));
        court.rule(caseId, Ruling.None, 2);
        vm.expectRevert(abi.encodeWithSelector(IViolationCourt.NoRuling.selector, caseId));
        vm.prank(address(arbitrator));
        court.rule(caseId, Ruling.Upheld, 0);
    }

    function test_TheLastSecondOfTheWindow() public {
        bytes32 caseId = appealed();
        vm.warp(T0 + 7);
        rules(caseId, Ruling.Upheld);
    }

    function test_NoRulingAfterTheWindow() public {
        bytes32 caseId = appealed();
        for (uint256 time = T0 + 8; time < T0 + 10; ++time) {
            vm.warp(time);
            Verdict[] memory list = verdicts(caseId, Ruling.Upheld, 2);
            refused(caseId, list, wrongState(caseId, CaseState.Inconclusive));
        }
        court.execute(caseId);
        eq(uint8(arbitrator.getDispute(caseId).ruling), uint8(Ruling.None), "never ruled");
    }

    function test_UnservedNeedsAQuarterOfTheWindow() public {
        bytes32 caseId = appealed();
        vm.warp(T0 + 1);
        Verdict[] memory list = verdicts(caseId, Ruling.Unserved, 2);
        vm.expectRevert(abi.encodeWithSelector(IViolationCourt.TooEarly.selector, T0 + 2, T0 + 1));
        submit(caseId, Ruling.Unserved, list);
        vm.warp(T0 + 2);
        submit(caseId, Ruling.Unserved, list);
        isState(caseId, CaseState.Overturned);
    }

    function test_UnservedLater() public {
        bytes32 caseId = appealed();
        vm.warp(T0 + 3);
        rules(caseId, Ruling.Unserved);
    }

    // --- fees

    function test_AMemberDrawsItsPartOnce() public {
        bytes32 caseId = appealed();
        submit(caseId, Ruling.Upheld, pairOf(caseId, 0, 2));
        vm.expectRevert(abi.encodeWithSelector(ICommitteeArbitrator.NoFeeDue.selector, caseId, 0));
        arbitrator.settleFee(caseId, 0); // not executed yet
        court.execute(caseId);
        eq(court.arbitratorPaid(caseId), FEE, "paid");
        for (uint16 i = 1; i < 256; i += 127) {
            vm.expectRevert(
                abi.encodeWithSelector(ICommitteeArbitrator.MemberDidNotSign.selector, caseId, uint8(i))
            );
            arbitrator.settleFee(caseId, uint8(i));
        }
        eq(arbitrator.settleFee(caseId, 2), FEE / 2, "half");
        eq(arbitrator.feeDrawn(caseId, 2), FEE / 2, "drawn");
        vm.expectRevert(abi.encodeWithSelector(ICommitteeArbitrator.NoFeeDue.selector, caseId, 2));
        arbitrator.settleFee(caseId, 2);
        eq(arbitrator.settleFee(caseId, 0), FEE / 2, "half");
        eq(credits(address(arbitrator)), 0, "nothing stays");
        address member = panel()[2];
        vm.prank(member);
        vault.withdrawCredits();
        eq(token.balanceOf(member), FEE / 2, "in its hands");
    }

    /// @dev One dispute's fee never pays another's members.
    function test_FeesOfTwoDisputesStayApart() public {
        bytes32 first = appealed();
        bytes32 second = quorate(accuse(jobId, 3, 0, 1));
        appealBy(cold(APPELLANT), second);
        submit(first, Ruling.Upheld, pairOf(first, 0, 1));
        submit(second, Ruling.Upheld, pairOf(second, 0, 2));
        court.execute(second);
        vm.expectRevert(abi.encodeWithSelector(ICommitteeArbitrator.NoFeeDue.selector, first, 0));
        arbitrator.settleFee(first, 0);
        arbitrator.settleFee(second, 0);
        arbitrator.settleFee(second, 2);
        eq(credits(address(arbitrator)), 0, "all of the second");
    }
}
